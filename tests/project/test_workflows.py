"""GitHub can run the workflows. ``actionlint`` checks their syntax, but does not know which actions need Node 20."""

import re

from tests.support.paths import ROOT

FIRST_VERSION_WITH_NODE_24 = {
    "checkout": 5,
    "setup-python": 6,
    "upload-artifact": 6,
    "download-artifact": 7,
    "upload-pages-artifact": 5,
    "deploy-pages": 5,
}


def test_workflows_use_no_action_for_node_20() -> None:
    text = "".join(path.read_text() for path in ROOT.glob(".github/workflows/*.yml"))
    actions = re.findall(r"uses: actions/(\S+)@v(\d+)", text)
    assert actions
    assert [name for name, version in actions if int(version) < FIRST_VERSION_WITH_NODE_24[name]] == []
