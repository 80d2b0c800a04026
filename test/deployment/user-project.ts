/** An empty project of a user, into which a test installs the small packages from their tarballs. */
import { mkdtempSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { packageVersion, projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

export class UserProject implements Disposable {
  readonly folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-project-')));
  readonly env: NodeJS.ProcessEnv = { ...process.env };

  /** Returns the output of the program, and throws if it fails. */
  async run(file: string, args: readonly string[], cwd = this.folder): Promise<string> {
    const { code, stdout, stderr } = await run(file, args, { cwd, env: this.env, timeoutMs: 600_000 });
    if (code !== 0) throw new Error(`${file} ${args.join(' ')} ended with ${code}:\n${stdout}${stderr}`);
    return stdout;
  }

  /** Builds the package `@pgquorum/<name>` from a folder of `clients`, and returns the path of its tarball. */
  async pack(name: string, source: string): Promise<string> {
    await this.run('npm', ['pack', '--pack-destination', this.folder], join(projectRoot, 'clients', source));
    return `./pgquorum-${name}-${packageVersion()}.tgz`;
  }

  async install(...packages: string[]): Promise<void> {
    const options = ['--prefix', this.folder, '--ignore-scripts', '--prefer-offline', '--no-audit'];
    await this.run('npm', ['install', ...options, ...packages]);
  }

  async print(program: string): Promise<string[]> {
    return (await this.run(process.execPath, ['--input-type=module', '--eval', program]))
      .trimEnd()
      .split('\n');
  }

  async checkTypes(file: string, ...more: string[]): Promise<void> {
    const options = ['--strict', '--noEmit', '--module', 'nodenext', '--target', 'es2022', ...more];
    await this.run(process.execPath, [
      join(projectRoot, 'node_modules/typescript/bin/tsc'),
      ...options,
      file,
    ]);
  }

  [Symbol.dispose](): void {
    rmSync(this.folder, { recursive: true });
  }
}
