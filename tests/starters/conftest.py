from tests.support.hosts.ray_nodes import cluster as cluster
from tests.support.hosts.ray_nodes import offline_ray as offline_ray
