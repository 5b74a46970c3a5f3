"""Pipeline parallelism over several hosts: torchrun or Ray starts the processes, and each has only its own layers."""
