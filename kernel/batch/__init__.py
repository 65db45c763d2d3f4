"""The client side of batch jobs. These modules import neither `distributed` nor pandas, so commands start fast."""
