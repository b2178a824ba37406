import { Module } from '@nestjs/common'
import { getConnectionToken, MongooseModule } from '@nestjs/mongoose'
import type { Connection } from 'mongoose'
import { Inbox } from 'toa-outbox'
import { MONGODB_URI } from './config.js'

/** Connects a consumer to MongoDB, and provides its `Inbox`. */
@Module({
  imports: [MongooseModule.forRoot(MONGODB_URI)],
  providers: [
    {
      provide: Inbox,
      inject: [getConnectionToken()],
      useFactory: (connection: Connection) => Inbox.open(connection),
    },
  ],
  exports: [Inbox],
})
export class InboxModule {}
