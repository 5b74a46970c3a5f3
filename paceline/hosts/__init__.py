"""Training on several hosts."""

__path__.append(f"{__path__[0]}/../compat/hosts")  # module paths of earlier versions
