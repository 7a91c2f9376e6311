"""Commands that append and read records, and their input and output formats."""
