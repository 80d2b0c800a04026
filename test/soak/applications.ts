/**
 * Third-party applications, installed unchanged from their packages. Each is described by the shell commands that its
 * users type. A command runs in an empty folder for its node, and finds the node in the variables of libpq and in
 * DATABASE_URL.
 */
import { existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { run } from '#local-cluster/process.ts';
import { pythonWith } from '#testing/python-packages.ts';

export interface Version {
  /** The command that creates or upgrades the tables. */
  readonly migrate: string;
  /** The command that stores an object named $LABEL. */
  readonly write: string;
}

export interface Application {
  readonly older: Version;
  readonly newer: Version;
  /** A query that returns the stored labels. */
  readonly labels: string;
}

/** Runs the commands once on this machine, in a folder of the cache. Returns that folder. */
export async function installed(name: string, commands: string): Promise<string> {
  const folder = join(machineCacheDir(), `application-${name}`);
  if (existsSync(join(folder, 'complete'))) return folder;
  rmSync(folder, { recursive: true, force: true });
  mkdirSync(folder, { recursive: true });
  const { code, stdout, stderr } = await run('sh', ['-ec', commands], { cwd: folder });
  if (code !== 0)
    throw new Error(`${name} could not be installed: ${stdout.slice(-1000)}${stderr.slice(-1000)}`);
  writeFileSync(join(folder, 'complete'), '');
  return folder;
}

/**
 * Installs Python packages, and returns the folder of their programs. Dependencies are resolved as of `day`, because
 * later releases break these packages.
 */
export async function pythonPrograms(name: string, day: string, packages: string): Promise<string> {
  const found = await pythonWith('uv', ['uv==0.13.15']);
  if (found.kind === 'unavailable') throw new Error(found.reason);
  const uv = `${join(dirname(found.python), 'uv')} --native-tls --quiet`;
  const install = `${uv} pip install --python venv --exclude-newer ${day} psycopg2-binary ${packages}`;
  return join(await installed(name, `${uv} venv --python python3 venv; ${install}`), 'venv/bin');
}

async function mlflow(): Promise<Application> {
  const version = async (number: string, day: string): Promise<Version> => {
    const bin = await pythonPrograms(`mlflow-${number}`, day, `mlflow==${number}`);
    const python = (lines: string): string =>
      `MLFLOW_TRACKING_URI=$DATABASE_URL ${bin}/python -c 'import mlflow, os\n${lines}'`;
    // MLflow's client creates the tables if there are none, but does not upgrade them.
    const create = python('mlflow.search_experiments()');
    return {
      migrate: `${create} 2>/dev/null || ${bin}/mlflow db upgrade $DATABASE_URL`,
      write: python(`
mlflow.set_experiment(os.environ["LABEL"])
with mlflow.start_run():
  mlflow.log_params({"rate": 0.1})
  for step in range(5): mlflow.log_metric("loss", 1 / (step + 1), step)
mlflow.MlflowClient().create_registered_model(os.environ["LABEL"])`),
    };
  };
  return {
    older: await version('2.22.0', '2025-05-01'),
    newer: await version('3.6.0', '2025-11-15'),
    labels: 'select name from experiments join registered_models using (name)',
  };
}

const dag = `import os
from airflow.decorators import dag, task
@dag(dag_id=os.environ["LABEL"], schedule=None)
def flow():
  task(lambda found: found + 1, task_id="second")(task(lambda: 1, task_id="first")())
flow()`;

async function airflow(): Promise<Application> {
  const version = async (number: string, day: string, more: string): Promise<Version> => {
    const bin = await pythonPrograms(`airflow-${number}`, day, `apache-airflow==${number} ${more}`);
    const command = `AIRFLOW_HOME=$PWD/${number} AIRFLOW__CORE__DAGS_FOLDER=$PWD/dags \\
      AIRFLOW__CORE__LOAD_EXAMPLES=false AIRFLOW__DATABASE__SQL_ALCHEMY_CONN=$DATABASE_URL ${bin}/airflow`;
    return {
      migrate: `${command} db migrate`,
      write: `mkdir -p dags; echo '${dag}' > dags/flow.py; ${command} dags reserialize; ${command} dags test $LABEL`,
    };
  };
  return {
    older: await version('2.10.5', '2025-02-15', ''),
    newer: await version('3.0.6', '2025-09-05', 'asyncpg'),
    labels: `select dag_id from dag_run where state = 'success'`,
  };
}

/** Keycloak uses Hibernate with Liquibase. Each of its commands upgrades the tables first. */
async function keycloak(): Promise<Application> {
  const version = async (number: string): Promise<Version> => {
    const program = `keycloak-${number}/bin/kc.sh`;
    const folder = await installed(
      `keycloak-${number}`,
      `mvn -q dependency:copy -Dartifact=org.keycloak:keycloak-quarkus-dist:${number}:tar.gz -DoutputDirectory=.
      tar xzf *.tar.gz; rm *.tar.gz; ${program} build --db=postgres`,
    );
    const importRealm = (name: string): string =>
      `echo '{"realm": "'${name}'", "users": [{"username": "ada"}]}' > realm.json
      KC_SPI_CONNECTIONS_JPA__QUARKUS__MIGRATION_STRATEGY=update \\
      JAVA_OPTS_APPEND=-XX:TieredStopAtLevel=1 KC_DB_URL=jdbc:postgresql://$PGHOST:$PGPORT/$PGDATABASE \\
      KC_DB_USERNAME=$PGUSER KC_DB_PASSWORD=$PGPASSWORD ${folder}/${program} import --optimized --file realm.json`;
    return { migrate: importRealm(`keycloak-${number}`), write: importRealm('$LABEL') };
  };
  return { older: await version('24.0.5'), newer: await version('26.4.7'), labels: 'select name from realm' };
}

/** Gitea is written in Go, and uses XORM. Returns its command, to which the caller adds arguments. */
export async function giteaCommand(): Promise<string> {
  const folder = await installed(
    'gitea-1.25.5',
    'micromamba create -qy -p ./env -c conda-forge gitea=1.25.5',
  );
  return `printf '%s\\n' I_AM_BEING_UNSAFE_RUNNING_AS_ROOT=true RUN_USER=$(id -un) \\
    [server] HTTP_ADDR=127.0.0.1 DISABLE_SSH=true [security] INSTALL_LOCK=true \\
    [database] DB_TYPE=postgres HOST=$PGHOST:$PGPORT NAME=$PGDATABASE USER=$PGUSER PASSWD=$PGPASSWORD > app.ini
    exec ${folder}/env/bin/gitea --work-path $PWD --config $PWD/app.ini`;
}

async function gitea(): Promise<Application> {
  const command = await giteaCommand();
  const version = {
    migrate: `${command} migrate`,
    write: `${command} admin user create --username $LABEL --email $LABEL@example.com --random-password --access-token`,
  };
  return { older: version, newer: version, labels: 'select name from "user"' };
}

/** Redmine uses Ruby on Rails. */
async function redmine(): Promise<Application> {
  const home = '/usr/share/redmine';
  if (!existsSync(home))
    throw new Error('Redmine is not installed (Debian: apt-get install redmine redmine-pgsql)');
  const rails = `export RAILS_ENV=production REDMINE_LANG=en SCHEMA=$PWD/schema.rb; cd ${home}; bin/rails`;
  const version = {
    migrate: `${rails} db:migrate; bin/rails redmine:load_default_data`,
    write: `${rails} runner 'project = Project.create!(name: ENV["LABEL"], identifier: ENV["LABEL"])
      Issue.create!(project: project, tracker: project.trackers.first, author: User.find(1), subject: "first")'`,
  };
  return {
    older: version,
    newer: version,
    labels: 'select p.name from projects p join issues i on i.project_id = p.id',
  };
}

export const applications = {
  MLflow: mlflow,
  Airflow: airflow,
  Keycloak: keycloak,
  Gitea: gitea,
  Redmine: redmine,
};
