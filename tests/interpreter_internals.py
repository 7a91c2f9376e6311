"""The source files that rely on internals of Python, each with the tests that exercise them.

`.ci/newest` runs the list that this program prints. `test_interpreter_internals.py` checks it.
"""

TESTS_BY_SOURCE = {
    "corfu/queues/async_run.py": ["tests/integration/queues/test_overdue_calls.py"],
    "corfu/runtime/call_process.py": ["tests/integration/queues/test_queue_handlers.py"],
    "corfu/runtime/event_loop.py": [
        "tests/integration/core/test_program_exit.py",
        "tests/unit/corfu/test_local_queues.py",
        "tests/unit/corfu/test_other_loop.py",
        "tests/unit/corfu/test_shielded.py",
    ],
    "corfu/runtime/interruptible_call.py": [
        "tests/integration/core/test_interruptible_call.py",
        "tests/integration/queues/test_overdue_calls.py",
        "tests/integration/queues/test_queue_handlers.py",
        "tests/integration/core/test_second_interrupt.py",
    ],
    "corfu/runtime/thread_hooks.py": ["tests/integration/core/test_interruptible_call.py"],
    "corfu/runtime/udp.py": ["tests/unit/corfu/test_udp.py"],
    "corfu/sync/futures.py": ["tests/unit/corfu/test_sync_submit.py"],
    "tools/lab/sim/machine/loop.py": [
        "tests/unit/tools/test_sim_group.py",
        "tests/unit/tools/test_sim_loop.py",
    ],
}

if __name__ == "__main__":
    print(*sorted(set().union(*TESTS_BY_SOURCE.values())))  # noqa: T201
