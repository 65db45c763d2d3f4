"""Chaos: a private mesh of real processes, faults by a seeded schedule, and work whose answers are known beforehand.

    schedule    what happens to which node, and when: a pure function of the seed
    mesh        the mesh under test, built on `computemesh.testing`
    faults      each fault does and undoes
    workloads   work with known answers
    running     all of it at once, and what became of it
    checks      what must be true afterwards
    screen      says so
    trial       one run from its folder to the line that does it again
    command     `mesh chaos`

It starts processes and speaks with the driver like any other user, and imports no room.
"""
