"""What starts members and brings messages between them and the table."""
