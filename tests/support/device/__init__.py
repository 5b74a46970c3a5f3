"""A stand-in accelerator for tests with real processes, and checks that also run on a real GPU."""
