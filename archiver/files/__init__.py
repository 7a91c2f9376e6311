"""The formats of archive files and of the manifest, and the catalog that lists them."""
