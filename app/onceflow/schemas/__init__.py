"""Reads and writes Avro, Protobuf and JSON Schema data with a Schema Registry.

- ``schema_cache`` fetches each schema once, and creates the functions that write with it.
- ``reader_schemas`` keeps the functions that read, by topic.
- ``registry`` fetches schemas from the Schema Registry, and ``schema_contexts`` has the rules for
  its contexts.
- ``registered_schema`` parses the schema id at the start of a serialized value.
- ``schema_generation`` derives schemas from classes.
- ``avro_…``, ``json_…`` and ``proto…`` add the features that each format's library lacks.

This package does not depend on Faust or topics. The format libraries come with the extra
``onceflow[registry]``, and are imported when a topic needs them.
"""
