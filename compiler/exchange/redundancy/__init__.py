"""Work that is done more than once, so that late members are not needed."""
