"""The client side of ComputeMesh: the Python API, the ``%%mesh`` magic, the kernelspec and integrations."""
