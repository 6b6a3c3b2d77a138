"""All scripted scenarios, by name."""

from simulation.workers import directed
from simulation.workers.directed_sink_loss import SINK_LOSS_SCENARIOS

SCENARIOS = directed.SCENARIOS | SINK_LOSS_SCENARIOS
