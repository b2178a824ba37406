// Argument parsing, output and timeout shared by the Node consumers.

const [uri, exchange, group, count, seconds = 60] = process.argv.slice(2)

setTimeout(() => {
  console.error(`${seen.size} of ${count} messages from ${exchange} within ${seconds} s`)
  process.exit(1)
}, seconds * 1000)

const seen = new Set()
let finish
const done = new Promise((resolve) => (finish = resolve))

/** Prints every message, including duplicates. Resolves `done` after COUNT distinct messages. */
function report({ messageId: id, type }, body) {
  console.log(JSON.stringify({ id, type, body }))
  if (seen.add(id).size >= count) finish()
}

module.exports = { uri, exchange, group, report, done }
