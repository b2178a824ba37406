apiVersion: v2
name: toa-outbox
description: Relays the transactional outboxes of a database to RabbitMQ, Kafka, NATS, SQS, SNS, webhooks and files
type: application
version: 0.1.0
appVersion: 0.1.0
