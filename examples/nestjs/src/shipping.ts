import { Controller, Module, UseInterceptors } from '@nestjs/common'
import { Ctx, EventPattern, Payload, RmqContext } from '@nestjs/microservices'
import { InjectModel, MongooseModule, Prop, Schema, SchemaFactory } from '@nestjs/mongoose'
import type { Model } from 'mongoose'
import { Inbox } from 'toa-outbox'
import { AckInterceptor } from './ack.interceptor.js'
import { InboxModule } from './inbox.module.js'
import type { OrderPlaced } from './orders.js'

@Schema()
class Shipment {
  @Prop({ required: true })
  order!: string
}

@Controller()
@UseInterceptors(AckInterceptor)
class ShippingController {
  constructor(
    @InjectModel(Shipment.name) private readonly shipments: Model<Shipment>,
    private readonly inbox: Inbox
  ) {}

  @EventPattern<string>('shop.orders.placed')
  async ship(@Payload() { id }: OrderPlaced, @Ctx() context: RmqContext) {
    const isNew = await this.inbox.once('shipping', context.getMessage(), (session) =>
      new this.shipments({ order: id }).save({ session })
    )
    console.log(isNew ? `Shipped order ${id}` : `Skipped a duplicate of order ${id}`)
  }
}

@Module({
  imports: [
    InboxModule,
    MongooseModule.forFeature([{ name: Shipment.name, schema: SchemaFactory.createForClass(Shipment) }]),
  ],
  controllers: [ShippingController],
})
export class ShippingModule {}
