/** Other folders import rows/ through this file. These parts talk to servers. */
export { ChangeCalls } from './change-call.pg.ts';
export { changeRowsWork, deleteRowsJob, patchRowsJob } from './change-job.pg.ts';
export { changeRows, RowChanger } from './changer.pg.ts';
export { countFacets, type Facet } from './facets.ts';
export { indexesFor, readPage, type Page, type PageRow, type PageWanted } from './page.pg.ts';
export { RowScanner, type Scan } from './scanner.pg.ts';
