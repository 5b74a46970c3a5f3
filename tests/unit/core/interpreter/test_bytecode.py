"""Which variables a script will not read again, from the head of its loop on."""

import dis

import pytest

from paceline.core.interpreter.bytecode import analyze_liveness

SCRIPT = """
total = 0
for inputs in loader:
    loss = model(inputs)
    total += loss
{ending}
print(total)
"""


@pytest.mark.parametrize(
    ("ending", "dead"),
    [("", {"inputs", "loss"}), ("model.eval()", {"inputs", "loss"}), ("eval('loss')", set()), ("log(locals())", set())],
)
def test_variables_are_dead_unless_builtin_may_read_them(ending: str, dead: set[str]) -> None:
    code = compile(SCRIPT.format(ending=ending), "train.py", "exec")
    head = next(each.offset for each in dis.get_instructions(code) if each.opname == "FOR_ITER")
    assert analyze_liveness(code, head).dead_variables == dead
