"""Multi-Paxos: acceptor, learner and proposer, leader election, and their durable storage."""
