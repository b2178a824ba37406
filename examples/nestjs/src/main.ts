import { NestFactory } from '@nestjs/core'
import { PORT } from './config.js'
import { OrdersModule } from './orders.js'

const app = await NestFactory.create(OrdersModule)
await app.listen(PORT, '127.0.0.1')
console.log(`Listening on ${await app.getUrl()}`)
