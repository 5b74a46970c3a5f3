from tests.process.conftest import runner

__all__ = ["runner"]
