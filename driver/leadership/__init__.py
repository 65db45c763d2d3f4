"""Several drivers in one mesh: election of the leader, membership, and the calls between drivers."""
