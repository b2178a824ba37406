import { NestFactory } from '@nestjs/core'
import { type MicroserviceOptions, Transport } from '@nestjs/microservices'
import { nestDeserializer } from 'toa-outbox'
import { BillingModule } from './billing.js'
import { AMQP_URL } from './config.js'
import { ShippingModule } from './shipping.js'

// Each consumer is an application of its own. Within one, Nest calls every handler of a pattern,
// whichever queue the message came from.
for (const [queue, module] of Object.entries({ billing: BillingModule, shipping: ShippingModule })) {
  const consumer = await NestFactory.createMicroservice<MicroserviceOptions>(module, {
    transport: Transport.RMQ,
    options: {
      urls: [AMQP_URL],
      queue,
      exchange: 'shop.orders.placed',
      exchangeType: 'fanout',
      deserializer: nestDeserializer,
      // By default, Nest prefetches the whole queue and acknowledges each message on receipt.
      noAck: false,
      prefetchCount: 50,
    },
  })
  await consumer.listen()
}
console.log('Consuming shop.orders.placed')
