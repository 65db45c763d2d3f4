"""Installation and upgrades."""
