// A NestJS consumer with @golevelup/nestjs-rabbitmq. Run `npx tsx golevelup.ts`.

import { RabbitMQModule, RabbitSubscribe } from '@golevelup/nestjs-rabbitmq'
import { Injectable, Module } from '@nestjs/common'
import { NestFactory } from '@nestjs/core'

@Injectable()
class Billing {
  // Without a `routingKey`, the queue is not bound.
  @RabbitSubscribe({ exchange: 'shop.orders.placed', routingKey: '', queue: 'billing.golevelup' })
  bill(order: { id: number }) {
    console.log('billing order', order.id)
  }
}

const rabbitmq = RabbitMQModule.forRoot({
  uri: process.env.AMQP_URL!,
  exchanges: [{ name: 'shop.orders.placed', type: 'fanout' }],
})

@Module({ imports: [rabbitmq], providers: [Billing] })
class AppModule {}

NestFactory.createApplicationContext(AppModule)
