"""Reads and writes Avro, Protobuf and JSON Schema data with a Schema Registry.

- ``schema_cache`` keeps a reader or writer function for each schema.
- ``registry`` fetches schemas from the Schema Registry.
- ``registered_schema`` parses the schema id at the start of a serialized value.
- ``schema_generation`` derives schemas from classes.
- ``avro_…``, ``json_…`` and ``proto…`` add the features that each format's library lacks.

This package does not depend on Faust or topics. The format libraries come with the extra
``onceflow[registry]``, and are imported when a topic needs them.
"""
