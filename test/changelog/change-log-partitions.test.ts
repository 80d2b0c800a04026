import { kafkaLogContract } from './kafka-log.ts';

await kafkaLogContract(4);
