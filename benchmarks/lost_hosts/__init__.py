"""What a launched run pays for hosts that are lost or slow."""
