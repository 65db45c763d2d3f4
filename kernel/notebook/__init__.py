"""Remote execution of whole notebooks."""
