"""A worker's access to Kafka: clients, topic creation and the offset backup."""
