"""The workload of `corfu bench neighbours`: how one slow writer affects the other clients."""
