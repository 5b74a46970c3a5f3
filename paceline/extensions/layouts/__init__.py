"""Pipeline parallelism: the layers of a worker's model are spread over processes (``--layout pipeline:S``)."""
