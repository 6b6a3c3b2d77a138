"""Schema Registry support: Avro, Protobuf and JSON Schema.

``schema_cache`` has the functions that read and write values with each schema, and ``registry``
fetches schemas. ``registered_schema`` parses the prefix by which a value names its schema. The
modules ``avro_…``, ``json_…`` and ``proto…`` do the work that the formats' libraries do not.
``schema_generation`` derives schemas from classes.

This package does not depend on Faust or topics. The formats' libraries come with the extra
``onceflow[registry]``, and are imported when a topic needs them.
"""
