/** A folder that changes as a Secret of Kubernetes does: its files are links through `..data`, which is replaced. */
import { mkdtempSync, renameSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

export class SecretFolder {
  readonly path: string;
  #files: Readonly<Record<string, string>> = {};

  constructor(parent: string, files: Readonly<Record<string, string>>) {
    this.path = mkdtempSync(join(parent, 'secret-'));
    this.update(files);
  }

  /** Other files keep their contents. */
  update(changed: Readonly<Record<string, string>>): void {
    const added = Object.keys(changed).filter((name) => !(name in this.#files));
    this.#files = { ...this.#files, ...changed };
    const version = mkdtempSync(join(this.path, '..version-'));
    for (const [name, text] of Object.entries(this.#files)) writeFileSync(join(version, name), text);
    symlinkSync(version, join(this.path, '..next'));
    renameSync(join(this.path, '..next'), join(this.path, '..data'));
    for (const name of added) symlinkSync(join('..data', name), join(this.path, name));
  }
}
