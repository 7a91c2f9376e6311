"""Where archive files are stored: folders and S3."""
