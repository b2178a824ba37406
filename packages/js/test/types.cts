import toa = require('toa-outbox')
import sql = require('toa-outbox/sql')

toa.verify({}, '', 'secret')
sql.IdTaken satisfies typeof toa.IdTaken
