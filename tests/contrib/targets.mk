# What the key-value store and replicated classes add to the Makefile, which includes this file if it exists.

FUZZ := tests.contrib.fuzz
VERSION_DEPENDENT += tests/contrib/replicated tests/contrib/kv/adapters --ignore=tests/contrib/replicated/processes
DEPENDENCY_TESTS += tests/contrib/kv/etcd/test_grpc.py tests/contrib/replicated/sqlite/test_machine.py
DEPENDENCY_TESTS += tests/contrib/replicated/test_models.py tests/contrib/replicated/test_schedules.py

STORE := --scenario tests.contrib.kv.simulation._coordination:scenario
CLASSES := --scenario tests.contrib.replicated.simulation._shop:scenario

simulate:: venv
	@$(SIMULATE) $(STORE) --seeds 1..12
	@$(SIMULATE) $(CLASSES) --seeds 1..4

soak:: venv
	@$(BIN)/python -m zlayer_consensus.testing.simulate $(STORE) --seeds $(or $(SEEDS),1..20000)
	@$(BIN)/python -m zlayer_consensus.testing.simulate $(CLASSES) --seeds $(or $(CLASS_SEEDS),$(SEEDS),1..5000)

promises:: venv
	@$(BIN)/python -m tests.contrib.promises $(or $(SEEDS),1..200)
