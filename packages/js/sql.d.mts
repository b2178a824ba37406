export * from './sql.js'
