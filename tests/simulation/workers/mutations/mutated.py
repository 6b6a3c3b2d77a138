"""Takes the place of `simulation.workers.run` in the subprocesses that run a mutated engine."""

import importlib
import json
import os

from simulation.workers.mutations import MUTATIONS, VARIABLE, generated

if mutant := os.environ.get(generated.VARIABLE):
    generated.Mutant(*json.loads(mutant)).install()
else:
    MUTATIONS[os.environ[VARIABLE]].install()
run_request = importlib.import_module("simulation.workers.run").run_request
