import { Module } from '@nestjs/common';
import { BackupsController } from './backups.ts';
import { BackupScheduleController } from './schedule.ts';

@Module({ controllers: [BackupsController, BackupScheduleController] })
export class FeatureModule {}
