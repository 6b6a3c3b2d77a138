"""The demo: processes a year of real flights exactly once, while workers are being killed.

The main modules are:

- ``runner`` runs the whole demo.
- ``app`` is the demo application, an ordinary Faust application.
- ``input_producer`` publishes the application's input.
- ``child_processes`` and ``command_preloading`` start the demo's processes.
- ``worker_kill_controller`` kills workers.
- ``upgrade_and_rescale`` upgrades the application and adds partitions.
- ``fault_injection`` breaks the results on purpose.
- ``progress_display`` shows the progress and the recoveries.
- ``postgres_schema`` manages the PostgreSQL schema for the statistics.
- ``expected_results`` computes the correct results independently.
- ``result_verification`` compares the actual results with the correct results.

No module of this package may import ``confluent_kafka``. Only ``app`` and the modules that wrap it,
such as ``fault_injection``, may import ``faust``.
"""
