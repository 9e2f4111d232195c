apiVersion: v2
name: weida-gateway
description: Routes messages between MQTT, AMQP, NATS, Kafka, ZeroMQ, HTTP and weida
type: application
version: 0.4.0
appVersion: 0.4.0
