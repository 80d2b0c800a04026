import sqlalchemy as sa
from alembic import op

revision = "0001_initial"
down_revision = None


def upgrade():
    key = sa.Column("id", sa.Integer, primary_key=True, autoincrement=False)
    op.create_table("stock_product", key, sa.Column("price", sa.Integer, nullable=False))
