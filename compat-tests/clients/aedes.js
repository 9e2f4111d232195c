// Runs the MQTT broker Aedes on the loopback port in the first argument.

const { createServer } = require('node:net')
const { pathToFileURL } = require('node:url')

// `import` does not search NODE_PATH.
import(pathToFileURL(`${process.env.NODE_PATH}/aedes/aedes.js`)).then(async ({ Aedes }) => {
  const broker = await Aedes.createBroker()
  createServer(broker.handle).listen(Number(process.argv[2]), '127.0.0.1')
})
