"""All scripted scenarios, by name."""

from simulation.workers import directed
from simulation.workers.directed_batches import BATCH_SCENARIOS
from simulation.workers.directed_first_start import FIRST_START_SCENARIOS
from simulation.workers.directed_growth import GROWTH_SCENARIOS
from simulation.workers.directed_key_order import KEY_ORDER_SCENARIOS
from simulation.workers.directed_merges import MERGE_SCENARIOS
from simulation.workers.directed_order import ORDER_SCENARIOS
from simulation.workers.directed_partial_commits import PARTIAL_COMMIT_SCENARIOS
from simulation.workers.directed_progress import PROGRESS_SCENARIOS
from simulation.workers.directed_rebalances import REBALANCE_SCENARIOS
from simulation.workers.directed_rejections import REJECTION_SCENARIOS
from simulation.workers.directed_selections import SELECTION_SCENARIOS
from simulation.workers.directed_sink_loss import SINK_LOSS_SCENARIOS
from simulation.workers.directed_slow_readers import SLOW_READER_SCENARIOS
from simulation.workers.directed_standbys import STANDBY_SCENARIOS
from simulation.workers.directed_subscriptions import SUBSCRIPTION_SCENARIOS
from simulation.workers.directed_waits import WAIT_SCENARIOS

SCENARIOS = {
    **directed.SCENARIOS,
    **SINK_LOSS_SCENARIOS,
    **STANDBY_SCENARIOS,
    **REBALANCE_SCENARIOS,
    **BATCH_SCENARIOS,
    **GROWTH_SCENARIOS,
    **SUBSCRIPTION_SCENARIOS,
    **SLOW_READER_SCENARIOS,
    **WAIT_SCENARIOS,
    **PARTIAL_COMMIT_SCENARIOS,
    **PROGRESS_SCENARIOS,
    **ORDER_SCENARIOS,
    **FIRST_START_SCENARIOS,
    **KEY_ORDER_SCENARIOS,
    **REJECTION_SCENARIOS,
    **SELECTION_SCENARIOS,
    **MERGE_SCENARIOS,
}
