"""`corfu console`: a web page and Prometheus metrics, served by a client of the cluster."""
