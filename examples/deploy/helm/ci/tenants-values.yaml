# One release for all tenants; see docs/guides/tenants-migration.md. Rendered by `make lint`.
image: { repository: registry.example/toa-outbox }
# Its key `mongodb` holds the URL of the home, and `amqp` that of the broker.
secret: { name: app-outbox }
config: |
  tenants = ["tenant_*", "!tenant_test_*"]

  [[sink]]
  name = "amqp"
  kind = "amqp"
  order = "key"
  mandatory = true
