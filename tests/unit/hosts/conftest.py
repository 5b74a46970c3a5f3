from tests.support.jobs.gradient_sizes import small_or_large as small_or_large  # for each test here
