"""The implementation of each model that learns by sums."""

from diamond.dsl.vocabulary.sums import Components, Factors, KMeans, Linear, Logistic
from diamond.runtime.sums.components import components
from diamond.runtime.sums.contract import SumsFactory
from diamond.runtime.sums.factors import factors
from diamond.runtime.sums.kmeans import kmeans
from diamond.runtime.sums.regression import regression

MODELS: dict[type, SumsFactory] = {
    Linear: regression,
    Logistic: regression,
    KMeans: kmeans,
    Components: components,
    Factors: factors,
}
