//! The RabbitMQ sink. Most tests write entity changes to MongoDB, which is the primary path.

mod exchanges;
mod full_queues;
