"""The replicated state machine: its data, its commands and the rules that apply them."""
