export const {
  MONGODB_URI = 'mongodb://localhost/shop?replicaSet=rs0',
  AMQP_URL = 'amqp://localhost',
  PORT = 3000,
} = process.env
