apiVersion: v2
name: sequor
description: Brokers, gateways and scheduled backups of sequor, a Kafka-style replicated log
# Also the default tag of the image.
version: 0.1.0-rc.1
# The ordinals of the StatefulSets start at 1.
kubeVersion: ">=1.31.0-0"
