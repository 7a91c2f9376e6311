"""Administrative operations, which the API, commands, console, gateways and mirrors share."""
