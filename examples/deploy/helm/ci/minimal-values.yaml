# Only the required values. Rendered by `make lint`.
image: { repository: toa-outbox }
secret: { name: tea-outbox }
