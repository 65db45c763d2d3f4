"""The migration helper: a root service that runs CRIU for all agents on a machine.

The `daemon` forks one helper process per connection. That process runs a `server` and is the parent of the agent's
migratable task processes. Agents use the `client`.

Restoring a snapshot is equivalent to running its contents as root. A helper therefore signs every snapshot with an HMAC
and restores only snapshots with a valid signature. Agents relay and store snapshots, but cannot modify them.
"""
