"""The worker engine: everything between Faust's classes and Kafka, in layered packages."""
