"""Kafka's programs and protocol."""
