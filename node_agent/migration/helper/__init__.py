"""The migration service, which runs CRIU as root for all agents on a machine.

The `daemon` forks one process per connection, called a *helper*. It runs a `server` and is the parent of the agent's
migratable task processes. Agents use the `client`.

Restoring a dump is equivalent to running its contents as root. A helper therefore signs every dump with an HMAC and
restores only dumps with a valid signature. Agents relay and store dumps, but cannot modify them.
"""
