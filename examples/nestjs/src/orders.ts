import { Body, Controller, Injectable, Module, ParseFloatPipe, Post } from '@nestjs/common'
import { getConnectionToken, InjectModel, MongooseModule, Prop, Schema, SchemaFactory } from '@nestjs/mongoose'
import type { Connection, Model } from 'mongoose'
import { Outbox } from 'toa-outbox'
import { MONGODB_URI } from './config.js'

/** The payload of `shop.orders.placed`. */
export interface OrderPlaced {
  id: string
  total: number
}

@Schema()
class Order {
  @Prop({ required: true })
  total!: number
}

@Injectable()
class OrdersService {
  constructor(
    @InjectModel(Order.name) private readonly orders: Model<Order>,
    private readonly outbox: Outbox
  ) {}

  place(total: number) {
    return this.orders.db.transaction(async (session) => {
      const order = await new this.orders({ total }).save({ session })

      const payload: OrderPlaced = { id: order.id, total }
      await this.outbox.emit(session, { name: 'placed', payload, key: order.id })
      return order
    })
  }
}

@Controller('orders')
class OrdersController {
  constructor(private readonly orders: OrdersService) {}

  @Post()
  place(@Body('total', ParseFloatPipe) total: number) {
    return this.orders.place(total)
  }
}

@Module({
  imports: [
    MongooseModule.forRoot(MONGODB_URI),
    MongooseModule.forFeature([{ name: Order.name, schema: SchemaFactory.createForClass(Order) }]),
  ],
  controllers: [OrdersController],
  providers: [
    OrdersService,
    {
      provide: Outbox,
      inject: [getConnectionToken()],
      useFactory: (connection: Connection) => Outbox.open(connection, 'orders'),
    },
  ],
})
export class OrdersModule {}
