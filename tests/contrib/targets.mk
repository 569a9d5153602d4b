# What the key-value store and replicated classes add to the Makefile, which includes this file if it exists.

BENCHMARKS := benchmarks.contrib
FUZZ := tests.contrib.fuzz
VERSION_DEPENDENT += tests/contrib/replicated tests/contrib/kv/adapters --ignore=tests/contrib/replicated/processes
DEPENDENCY_TESTS += tests/contrib/kv/etcd/test_grpc.py tests/contrib/replicated/sqlite/test_machine.py
DEPENDENCY_TESTS += tests/contrib/replicated/test_models.py tests/contrib/replicated/test_schedules.py
DEPENDENCY_TESTS += tests/contrib/replicated/sqlite/test_sqlalchemy.py tests/contrib/replicated/sqlite/test_first_use.py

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

# The size of the large database. Its run takes 25 times as much disk.
GIGABYTES ?= 2

acceptance:: venv
	@$(BIN)/python -m tests.contrib.acceptance.responses --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.kill_all --rounds 10 --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.full_disks --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.snapshot_load --keys 200000 --rounds 3 --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.memory --rounds 20 --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.migration
	@$(BIN)/python -m tests.contrib.acceptance.tracker --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.kept_database --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.large_database --gigabytes $(GIGABYTES)
	@$(BIN)/python -m tests.contrib.acceptance.torture --seconds $(SECONDS) --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.torture --churn --driver asyncio --seconds $(SECONDS) --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.torture --churn --driver blocking --transport quic --seconds $(SECONDS) --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.torture --timers objects --seconds $(SECONDS) --seed $(SEED)
	@$(BIN)/python -m tests.contrib.acceptance.torture --churn --timers sqlite --seconds $(SECONDS) --seed $(SEED)
