from tests.support.ddp.commands import oracle as oracle
