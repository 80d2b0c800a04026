/** The settings of the whole product, as its applications read them. */
import * as config from '#core/platform/config/settings.ts';
import * as secrets from '#core/platform/secrets/secrets.ts';
import { features } from '#features/index.ts';

export const settingsTable = config.settingsTableWith(features);
export const loadSettings = config.loadSettings.bind(null, settingsTable);
export const readSettings = secrets.readSettings.bind(null, settingsTable);
