"""The demo: processes a year of real flights exactly once, while workers are being killed.

Modules: ``app`` (an ordinary Faust application), ``input_producer`` (its input),
``expected_results`` (the correct results, computed independently), ``child_processes`` and
``command_preloading`` (processes), ``fault_injection`` (ways to break a run on purpose),
``worker_kill_controller`` (kills), ``upgrade_and_rescale``, ``progress_display`` (progress and
recoveries), ``postgres_schema`` (a schema for the statistics), ``result_verification`` (the
comparison) and ``runner`` (the whole demo).

Must never import: ``confluent_kafka``; ``faust`` only in ``app`` and its wrappers.
"""
