from tests.support.jobs.gradient_sizes import small_or_large as small_or_large  # for each test here
from tests.support.jobs.torch_defaults import torch_default_from_environment as torch_default_from_environment
