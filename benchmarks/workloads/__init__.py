"""What the benchmarks measure: models, data, and the ways to train them."""
