"""A script for ``--layout`` over several hosts, and a version of it that kills a stage."""

from __future__ import annotations

import json

from tests.support.hosts.scripts import TRAIN_SCRIPT
from tests.support.processes.runner import Runner

SCRIPT = TRAIN_SCRIPT.replace("sys.argv[1]", '"parameters.json"')
# Worker 0 kills its stage after 12 steps, once.
STAGE_KILLING_SCRIPT = (
    SCRIPT.replace("model = nn", 'Path("pids").open("a").write(f"{os.getpid()} ")\nmodel = nn', 1)
    .replace(
        "        schedule.step()",
        """        schedule.step()
        if run.step == 12 and not Path("died").exists():
            Path("died").touch()
            for pid in {int(pid) for pid in Path("pids").read_text().split()} - {os.getpid()}:
                os.kill(pid, signal.SIGKILL)""",
    )
    .replace("import json", "import json\nimport os\nimport signal\nfrom pathlib import Path")
)


def parameters(runner: Runner) -> list[list[float]]:
    return list(json.loads((runner.cwd / "parameters.json").read_text()))
