from alembic import context
from sqlalchemy import create_engine

engine = create_engine(context.config.get_main_option("sqlalchemy.url"))
with engine.connect() as connection:
    version_table = context.config.get_main_option("version_table", "alembic_version")
    context.configure(connection=connection, version_table=version_table)
    with context.begin_transaction():
        context.run_migrations()
