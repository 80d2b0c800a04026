import sqlalchemy as sa
from alembic import op

revision = "0004_require_sku"
down_revision = "0003_fill_sku"


def upgrade():
    op.alter_column("stock_product", "sku", existing_type=sa.Text, nullable=False)
