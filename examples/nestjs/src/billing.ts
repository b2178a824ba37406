import { Controller, Module, UseInterceptors } from '@nestjs/common'
import { Ctx, EventPattern, Payload, RmqContext } from '@nestjs/microservices'
import { InjectModel, MongooseModule, Prop, Schema, SchemaFactory } from '@nestjs/mongoose'
import type { Model } from 'mongoose'
import { Inbox } from 'toa-outbox'
import { AckInterceptor } from './ack.interceptor.js'
import { InboxModule } from './inbox.module.js'
import type { OrderPlaced } from './orders.js'

@Schema()
class Bill {
  @Prop({ required: true })
  order!: string

  @Prop({ required: true })
  total!: number
}

@Controller()
@UseInterceptors(AckInterceptor)
class BillingController {
  constructor(
    @InjectModel(Bill.name) private readonly bills: Model<Bill>,
    private readonly inbox: Inbox
  ) {}

  // Without `<string>`, Nest 12's types reject the `RmqContext` parameter.
  @EventPattern<string>('shop.orders.placed')
  async bill(@Payload() { id, total }: OrderPlaced, @Ctx() context: RmqContext) {
    const isNew = await this.inbox.once('billing', context.getMessage(), (session) =>
      new this.bills({ order: id, total }).save({ session })
    )
    console.log(isNew ? `Billed order ${id}` : `Skipped a duplicate of order ${id}`)
  }
}

@Module({
  imports: [InboxModule, MongooseModule.forFeature([{ name: Bill.name, schema: SchemaFactory.createForClass(Bill) }])],
  controllers: [BillingController],
})
export class BillingModule {}
